"""The operating system, behind one interface. Other packages do not check which system they run on.

Import the names from this package. They are bound to one implementation at import, so the choice costs nothing later.
Where a system lacks a whole feature, a constant such as ``CAN_FORK`` says so.

    common.py              the types of the interface, and the code that all systems share
    posix.py               Linux and macOS. Its docstrings define the interface
    posix_terminal.py      standard input and output on Linux and macOS
    windows/               Windows
    borrowed_sockets.py    access to sockets that zmesh does not own. Import it by its name
    restrictions.py        what a sandbox or a limit denies to this process. Import it by its name too
    c_sockets.py           the C library's socket calls, with which macOS and Windows borrow a socket
    network_interfaces.py  this machine's addresses, and their changes. It is slow to import, so import it by its name
"""

import sys

from zmesh.base.system.common import *

if sys.platform == "win32":
    from zmesh.base.system.windows.console import *
    from zmesh.base.system.windows.files import *
    from zmesh.base.system.windows.missing import *
    from zmesh.base.system.windows.names import *
    from zmesh.base.system.windows.processes import *
    from zmesh.base.system.windows.security import *
    from zmesh.base.system.windows.sockets import *
else:
    from zmesh.base.system.posix import *
    from zmesh.base.system.posix_terminal import *
