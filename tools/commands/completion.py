"""``zmesh completion``, which prints the scripts for shells to complete the commands and options of both programs."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from zmesh.base.config import CLIENT_SETTINGS, NODE_SETTINGS, Setting, ValueKind
from zmesh.tools.framework.console import Report
from zmesh.tools.framework.options import GROUPS, Argument, ClientSettings, disk_command, listed_commands, parse_as

SHELLS = ("bash", "zsh", "fish")


def _checked_shell(shell: str) -> str:
    if shell not in SHELLS:
        raise ValueError(shell)
    return shell


SHELL = Argument(
    "shell", "the shell to print the script for", "|".join(SHELLS), parse_as(_checked_shell, "bash, zsh or fish")
)


@disk_command("completion", "print a tab completion script for your shell", SHELL)
def completion(choice: ClientSettings, shell: str) -> list[Report]:
    """Print the script. Bash loads it with eval "$(zmesh completion bash)", and fish by piping it to source."""
    return [Report("completion", fields={"shell": shell}, data=_script(shell).encode())]


class Completion(NamedTuple):
    """One word that Tab can offer: a command, an option, or one of the few values of an argument."""

    text: str
    help: str
    # Whether the word is an option whose value is the next word.
    takes_value: bool = False
    # The possible values of that option, if there are only a few.
    choices: Sequence[str] = ()


def _words() -> Iterator[tuple[str, list[Completion]]]:
    """For each start of a command line, the words that may follow."""
    yield "zmesh-node", _flags(NODE_SETTINGS)
    commands = {name: command for name, command in listed_commands().items() if command.in_shell}
    subcommands: dict[str, list[Completion]] = {group: [] for group in GROUPS}
    for name, command in commands.items():
        group, _, last = name.rpartition(" ")
        if group:
            subcommands[group].append(Completion(last, command.help))
        arguments = {word.text: word for argument in command.all_arguments() for word in _words_of(argument)}
        yield (
            f"zmesh {name}",
            [*arguments.values(), *(flag for flag in _flags(CLIENT_SETTINGS) if flag.text not in arguments)],
        )
    for group, words in subcommands.items():
        yield f"zmesh {group}", words
    plain = [Completion(name, command.help) for name, command in commands.items() if " " not in name]
    yield "zmesh", plain + [Completion(group, text) for group, text in GROUPS.items()] + _flags(CLIENT_SETTINGS)


def _words_of(argument: Argument) -> list[Completion]:
    # A metavar such as "on|off" lists the possible values.
    choices = argument.metavar.split("|") if re.fullmatch(r"[a-z]+(\|[a-z]+)+", argument.metavar) else []
    if argument.name.startswith("--"):
        takes_value = argument.options.get("action") != "store_true"
        return [Completion(argument.name, argument.help, takes_value, choices)]
    return [Completion(choice, argument.help) for choice in choices]


def _flags(settings: Sequence[Setting]) -> list[Completion]:
    return [
        Completion(setting.flag, setting.help, setting.kind is not ValueKind.SWITCH, setting.choices)
        for setting in settings
    ]


def _script(shell: str) -> str:
    """Fill the shell's template with the commands, their options, and the possible values of the options."""
    next_words = dict(_words())
    choices = {word.text: " ".join(word.choices) for words in next_words.values() for word in words if word.choices}
    # ``valued`` maps each command to those of its options that take a value.
    valued = {line: _joined(word for word in words if word.takes_value) for line, words in next_words.items()}
    if shell == "fish":
        return _fish_script(next_words, valued, choices)
    script = _bash_script(next_words, valued, choices)
    # zsh runs the script for bash, through its compatibility layer.
    return _ZSH + script if shell == "zsh" else script


def _fish_script(next_words: dict[str, list[Completion]], valued: dict[str, str], choices: dict[str, str]) -> str:
    cases = "".join(f"    case '{line}'; echo ' {options} '\n" for line, options in valued.items())
    rules = []
    for line, words in next_words.items():
        program = line.split()[0]
        for word in words:
            description = _without_quotes(word.help)
            rules.append(f"complete -c {program} -f -n '_zmesh_at {line}' -a '{word.text}' -d '{description}'\n")
    for program in ("zmesh", "zmesh-node"):
        for option, values in choices.items():
            rules.append(f"complete -c {program} -f -n '_zmesh_at {option}' -a '{values}'\n")
    return _FISH % cases + "".join(rules)


def _bash_script(next_words: dict[str, list[Completion]], valued: dict[str, str], choices: dict[str, str]) -> str:
    command_cases = "".join(
        f"    '{line}') words='{_joined(words)}' valued='{valued[line]}' ;;\n" for line, words in next_words.items()
    )
    option_cases = "".join(f"    {option}) words='{values}' ;;\n" for option, values in choices.items())
    return _BASH % (command_cases, option_cases)


def _joined(words: Iterable[Completion]) -> str:
    return " ".join(word.text for word in words)


def _without_quotes(text: str) -> str:
    """Remove quotation marks, so that the text can be quoted."""
    return text.replace("'", "")


_ZSH = "autoload -U +X compinit && compinit\nautoload -U +X bashcompinit && bashcompinit\n"
# Both scripts scan the words before the cursor. ``line`` collects the command so far, such as "zmesh jobs list".
# ``option`` is set while the next word is an option's value. Bash passes --mesh=lab as three words.
_BASH = """\
_zmesh_command() {
  case $1 in
%s    *) return 1 ;;
  esac
}
_zmesh() {
  local line=${COMP_WORDS[0]##*/} words='' valued='' option='' word
  _zmesh_command "$line"
  for word in "${COMP_WORDS[@]:1:$((COMP_CWORD-1))}"; do
    if [[ -n $option ]]; then
      [[ $word == '=' ]] || option=''
    elif [[ " $valued " == *" $word "* ]]; then
      option=$word
    elif _zmesh_command "$line $word"; then
      line="$line $word"
    fi
  done
  case $option in
%s    --*) words='' ;;
  esac
  word=${COMP_WORDS[COMP_CWORD]}
  COMPREPLY=($(compgen -W "$words" -- "${word#=}"))
}
complete -o default -F _zmesh zmesh zmesh-node
"""
_FISH = """\
function _zmesh_valued
  switch $argv[1]
%s    case '*'; return 1
  end
end
function _zmesh_at
  set -l typed (commandline -opc)
  set -l line (string replace -r '.*/' '' -- $typed[1])
  set -l option ''
  for word in $typed[2..]
    if test -n "$option"
      set option ''
    else if contains -- $word (_zmesh_valued $line | string split -n ' ')
      set option $word
    else if _zmesh_valued "$line $word" >/dev/null
      set line "$line $word"
    end
  end
  test -n "$option"; and set line $option
  test "$line" = "$argv"
end
"""
