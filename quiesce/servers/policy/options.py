"""The types of a policy server's options, which a trainer imports without the server."""

from typing import Literal

Tokens = Literal["wanted", "required", "given"]
TokenMode = Literal["off", "auto", "append_only"]
