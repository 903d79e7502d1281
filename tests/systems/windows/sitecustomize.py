"""Makes a Python on Linux lack what the Python of Windows lacks. Python runs this at its start: see ``on_windows``."""

import functools
import importlib
import os
import selectors
import socket
import sys

# These have other code for Windows, which cannot run here. So they are loaded while the system is still Linux.
OWN_BUILDS = "asyncio concurrent.futures.thread logging random shutil sqlite3 tempfile uuid zmq.asyncio zmq.auth"
MISSING_MODULES = "fcntl grp pty pwd resource termios tty uvloop"
MISSING = {
    "os": "fork register_at_fork geteuid getuid getpgrp tcgetpgrp fchmod pread pwrite sysconf uname "
    "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_PATH",
    "select": "epoll poll POLLIN POLLHUP POLLRDHUP",
    "signal": "SIGALRM SIGCONT SIGHUP SIGKILL SIG_BLOCK pthread_sigmask setitimer",
    "socket": "AF_UNIX AF_NETLINK SOCK_NONBLOCK SOCK_CLOEXEC SO_PEERCRED TCP_USER_TIMEOUT send_fds recv_fds",
    "time": "clock_gettime CLOCK_MONOTONIC CLOCK_BOOTTIME",
}

socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)  # Windows makes its pairs with TCP
os.supports_dir_fd.clear()  # so that shutil takes the way that it takes on Windows
for module in OWN_BUILDS.split():
    importlib.import_module(module)
for module, names in MISSING.items():
    for name in names.split():
        vars(importlib.import_module(module)).pop(name, None)
sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))
selectors.DefaultSelector = selectors.SelectSelector
sys.platform = "win32"
