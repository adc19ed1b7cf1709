"""Lets a negative number be an argument of any command. No option begins with a digit."""

import re
from typing import Any, Final

_NEGATIVE: Final = re.compile(r"-\.?[0-9]")


def as_arguments(command: Any, words: list[str]) -> list[str]:
    """If an argument is a negative number, return the words with all arguments after `--`."""
    if not any(map(_NEGATIVE.match, words)):
        return words
    if subcommand := getattr(command, "commands", {}).get(words[0]):
        return [words[0], *as_arguments(subcommand, words[1:])]
    valued = {
        name
        for parameter in command.params
        if parameter.param_type_name == "option" and not parameter.is_flag
        for name in parameter.opts
    }
    options, arguments, rest = list[str](), list[str](), iter(words)
    for word in rest:
        if word == "--":
            break
        if word == "-" or not word.startswith("-") or _NEGATIVE.match(word):
            arguments.append(word)
        elif word not in valued:
            options.append(word)
        elif (value := next(rest, None)) is not None:
            options += word, value
        else:
            return [word]  # The parser reports the missing value.
    return [*options, "--", *arguments, *rest] if any(map(_NEGATIVE.match, arguments)) else words
