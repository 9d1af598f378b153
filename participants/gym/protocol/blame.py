"""Says whose fault a failed reply is.

Providers disagree about status codes. An empty account is a 400, a 402 or a 429, and a prompt that
is too long is a 400, a 429 or a 500. So an error's typed code counts first, then `Retry-After`,
then its words, and its status last.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator, Mapping
from typing import Final, Literal

from quiesce.util.json_values import json_of, mapping

Blame = Literal["try_later", "setup", "request", "unknown"]
Table = tuple[tuple[Blame, str, str], ...]
TRY_LATER: Final = "try_later"  # The same request will succeed after a wait.
SETUP: Final = "setup"  # No request succeeds until a person repairs something.
REQUEST: Final = "request"  # A healthy server refuses this request, or what it generated for it.
UNKNOWN: Final = "unknown"  # Only the outcomes of other requests can tell.

# Each row of these tables has a meaning, who sends such errors, and a pattern. Its first match
# counts. These messages outrank all else, because they look like a rate limit or an overload.
EXCEPTIONS: Table = (
    (REQUEST, "OpenAI, Anthropic, Groq", r"request.too.large"),
    (REQUEST, "SGLang", r"out of memory even after retracting all other requests"),
    (SETUP, "Gemini", r"prepayment credits are depleted|exceeded its (monthly )?spending cap"),
    (SETUP, "Anthropic", r"specified [\w ]*usage limits"),
    (SETUP, "LiteLLM", r"crossed budget"),
)
TOO_LARGE: Table = (
    (REQUEST, "most servers", r"context.?(length|window|size)|(prompt|input) is too long"),
    (REQUEST, "vLLM", r"maximum model length|max_model_len"),
    (REQUEST, "SGLang, llama.cpp", r"(exceeds?|longer than) the [\w' ]{0,20}context"),
    (REQUEST, "SGLang", r"input length \(\d+ tokens\) exceeds the maximum allowed length"),
    (REQUEST, "OpenAI", r"string_above_max_length"),
    (REQUEST, "Gemini", r"exceeds the maximum number of tokens"),
    (REQUEST, "Anthropic, OpenAI", r"exceed context limit|tokens exceed the configured limit"),
    (REQUEST, "TGI, Bedrock", r"`inputs` tokens \+ `max_new_tokens`|too many input tokens"),
    (REQUEST, "Cerebras, Vertex", r"length is \d+ while limit is|request payload size exceeds"),
)
# The server cannot parse or finish what the model has generated.
BAD_SAMPLES: Table = (
    (REQUEST, "Groq", r"tool_use_failed|json_validate_failed|output_parse_failed"),
    (REQUEST, "OpenAI, Bedrock", r"model produced invalid"),
    (REQUEST, "Ollama, llama.cpp", r"(error parsing|failed to parse) (tool.call|input at pos)"),
    (REQUEST, "vLLM", r"HarmonyError|unexpected tokens remaining in message header"),
    (REQUEST, "vLLM", r"type=json_invalid|Invalid JSON: EOF while parsing"),
    (REQUEST, "LM Studio", r"mid-generation context overflow"),
)
ERRORS: Table = (
    *TOO_LARGE,
    # The request's content is refused.
    (REQUEST, "OpenAI, LiteLLM", r"content.?policy.?violation|invalid_prompt|invalid_image"),
    (REQUEST, "OpenAI", r"bio_policy|misalignment_policy_violation|invalid_base64_image"),
    (REQUEST, "OpenAI", r"image_(file_)?too_|image_parse_error|(unsupported|empty)_image_"),
    (REQUEST, "Azure, Anthropic", r"content.filter|ResponsibleAIPolicyViolation"),
    (REQUEST, "OpenRouter", r"requires moderation|input was flagged|flagged_input"),
    (REQUEST, "Gemini, DashScope", r"PROHIBITED_CONTENT|data_inspection_failed"),
    (REQUEST, "vLLM, SGLang", r"\d validation errors?\b"),
    *BAD_SAMPLES,
    # The account is empty.
    (SETUP, "OpenAI", r"insufficient_quota|exceeded your current quota|billing_(hard|not_active)"),
    (SETUP, "OpenAI", r"credit_balance_exhausted"),
    (SETUP, "Anthropic", r"billing_error|credit balance is too low|spend_limit"),
    (SETUP, "OpenRouter, DeepSeek", r"insufficient (credits|balance)|key limit exceeded"),
    (SETUP, "LiteLLM", r"budget.?exceeded|ExceededBudget|budget has been exceeded"),
    (SETUP, "xAI", r"used all available credits"),
    # A key or a certificate is wrong.
    (SETUP, "OpenAI", r"invalid_api_key|account_deactivated|unsupported_country"),
    (SETUP, "Anthropic, LiteLLM", r"authentication.?error|organization has been disabled"),
    (SETUP, "Gemini", r"API_KEY_INVALID|API key (not valid|expired)|FAILED_PRECONDITION"),
    (SETUP, "Bedrock", r"(AccessDenied|UnrecognizedClient|ExpiredToken)Exception"),
    (SETUP, "Bedrock", r"security token included in the request|unable to locate credentials"),
    (SETUP, "LiteLLM", r"expired_key|token_not_found_in_db|_model_access_denied"),
    (SETUP, "OpenSSL", r"certificate.verify.failed"),
    # The model's name is wrong.
    (SETUP, "OpenAI, Azure, Groq", r"model_not_found|DeploymentNotFound|model_decommissioned"),
    (SETUP, "vLLM, Ollama, Gemini", r"\bmodel(s/| )\S+ (does not exist|(is )?not found)"),
    (SETUP, "Anthropic", r'not_found_error", ?"message": ?"model:'),
    (SETUP, "OpenRouter, LiteLLM", r"not a valid model ID|invalid model name"),
    (SETUP, "Bedrock", r"model identifier is invalid"),
    (SETUP, "SGLang", r"adapter that has never been loaded"),
)
# The documented ways to say "try later", each with its source. An internal error or a timeout is
# not among them, because a sample can cause those.
OVERLOADS: Mapping[str, str] = {
    "OpenAI's error codes": r"rate.?limit.(exceeded|reached)|is.(currently )?overloaded|slow_down",
    "OpenAI's replies": r"servers are currently overloaded",
    "Anthropic's API errors": r'rate_limit_error|overloaded_error|"Overloaded"',
    "Gemini's troubleshooting guide": r'RESOURCE_EXHAUSTED|"(?-i:UNAVAILABLE)"',
    "Bedrock's InvokeModel errors": r"(Throttling|ModelNotReady|ServiceUnavailable)Exception",
    "OpenRouter's error page": r"in_flight_budget",
    "Mistral's replies": r"tier.capacity.exceeded",
    "LiteLLM's exceptions.py": r"litellm\.(RateLimit|ServiceUnavailable)Error|no_db_connection",
    "LiteLLM's replies": r"((?<=AnthropicException - )|(?<=AnthropicError - ))Overloaded",
    "LiteLLM's router.py": r"no deployments available|no healthy deployments",
    "vLLM's exceptions.py": r"engine.?(core.?)?(is.)?dead|EngineCore encountered|loop has errored",
    "SGLang's scheduler.py": r"(request|generation) (is |was )?aborted|queue is full",
    "SGLang's schedule_batch.py": r"KV pool exhausted",
    "PyTorch's OutOfMemoryError": r"out of memory",
    "llama.cpp's server": r'unavailable_error|"Loading model"',
    "OpenEnv's WSErrorCode": r"CAPACITY_REACHED|FACTORY_ERROR",
}
NONFINITE = "Out of range float values are not JSON compliant"  # A logprob cannot be encoded.
STATUSES: Mapping[int, Blame] = {
    401: SETUP,
    402: SETUP,
    407: SETUP,
    413: REQUEST,
    **dict.fromkeys((429, 503, 529), TRY_LATER),
}
MAX_ERROR_CHARS = 4000  # A longer error quotes the request, which may contain any words.
QUOTE_WORDS = 4  # Fewer words in a row may be in both an error and its request by chance.

_OVERLOAD = re.compile("|".join(OVERLOADS.values()), re.IGNORECASE)
_TYPED = re.compile(
    r"""["'](?:type|code|status|reason|error_type|error_code)\\*["']: ?\\*["'](\w+)"""
)
_INNER_STATUS = re.compile(r'"(?:code|status|status_code)": ?"?([45]\d\d)\b')
_INVALID = re.compile(
    r'"(type|code|error_type)": ?"(invalid_request|bad.?request|validation)', re.IGNORECASE
)
_MAY_HAVE_ERROR = re.compile(rb'"error"(?!: ?null)')
_ESCAPE = re.compile(r"\\+(?:u([0-9a-fA-F]{4})|[nrt])")
_ERROR_FIELDS = re.compile(r"error(_type|_code)?|message|detail|type|code|status|metadata|raw")
# Servers and gateways put the names of exceptions before a message, or before another's error.
_EXCEPTION_NAMES = re.compile(r"\s*([\w.]*(Error|Exception)( code: \d+)?(:| -) )*")
# The words with which servers lead up to a known phrase. Any other may introduce a quote.
_LEAD_IN = (
    r"the|this|that|our|your?|an?|there|is|are|was|has|have|been|internal|error|occurred|servers?"
    r"|engine|model('s)?|request|input|prompt|maximum|tokens|\d+|background|retraction|host"
    r"|cuda|hip|gpu|[mnx]pu|mps|backend|\w+(?-i:Error|Exception)"
)
# The fixed passages that particular servers put there.
_PREAMBLES: Mapping[str, str] = {
    "TGI": r"request failed during generation|input validation",
    "Ollama": r"llama runner process has terminated|encountered while running",
    "vLLM": r"decoder prompt \(length \d+\) is longer than"
    r"|'max_tokens' or 'max_completion_tokens' is too large: \d+\.",
    "SGLang": r"requested token count",
    "Gemini": r"input token count",
    "Anthropic": r"input length and `max_tokens`",
    "OpenRouter": r"this endpoint's",
}
_PHRASES = (*(row[2] for row in (*EXCEPTIONS, *ERRORS)), *OVERLOADS.values(), NONFINITE)
# A message that is a code, or that begins with a known phrase which is no name in snake case.
# It is slow to compile, so that waits for the first error.
_OPENING = (
    rf"^\w+$|(({'|'.join(_PREAMBLES.values())}|{_LEAD_IN})[\s:,()-]+){{0,16}}?"
    rf"(?!\w*_)({'|'.join(_PHRASES)})"
)
_WORD = re.compile(r"\w+|[^\x00-\x7f]", re.ASCII)  # Some scripts have no spaces.


def blame_for(status: int, error: str, *, has_retry_after: bool = False) -> Blame:
    """Return what an error means.

    Args:
        status: The HTTP status of the reply, or 200 for an error in a stream or on a WebSocket.
        error: The reply's body, or the error in it.
    """
    words = error[:MAX_ERROR_CHARS]
    codes = json.dumps(_TYPED.findall(words))
    if meaning := _first_match(EXCEPTIONS, words) or _first_match(ERRORS, codes):
        return meaning
    if has_retry_after or _OVERLOAD.search(codes):
        return TRY_LATER
    if meaning := _first_match(ERRORS, words):
        return meaning
    return (
        TRY_LATER if _OVERLOAD.search(words) else STATUSES.get(real_status(status, error), UNKNOWN)
    )


def is_in(table: Table, error: str) -> bool:
    return _first_match(table, error) is not None


def _first_match(table: Table, text: str) -> Blame | None:
    return next((row[0] for row in table if re.search(row[2], text, re.IGNORECASE)), None)


def own_words(error: str) -> str:
    """Return an error's codes and the known openings of its messages. The rest may be a quote."""
    found = []
    values: list[object] = [error]
    while values:
        value = values.pop()
        if isinstance(value, dict):
            values += [value[name] for name in value if _ERROR_FIELDS.fullmatch(name)]
        elif isinstance(value, list):
            values += value
        elif isinstance(value, str):
            start = _end_of(_EXCEPTION_NAMES, value)
            found.append(value[: _end_of(re.compile(_OPENING, re.IGNORECASE), value, start)])
            if value.startswith(("{", "["), start):
                with contextlib.suppress(ValueError, RecursionError):
                    values.append(json.JSONDecoder().raw_decode(value, start)[0])
    return json.dumps(found)


def _end_of(pattern: re.Pattern[str], text: str, start: int = 0) -> int:
    found = pattern.match(text, start, MAX_ERROR_CHARS)
    return found.end() if found else start


def without_quotes(error: str, request: str) -> str:
    """Return the beginning of an error, with "..." for each passage that is from the request."""
    error = _unescaped(error[:MAX_ERROR_CHARS])
    words = list(_WORD.finditer(error))
    phrases = list(_phrases(error))
    quoted = set(phrases).intersection(_phrases(_unescaped(request)))
    parts = []
    position = 0
    for index, phrase in enumerate(phrases):
        if phrase in quoted:
            if words[index].start() >= position:
                parts.append(error[position : words[index].start()])
            position = words[index + QUOTE_WORDS - 1].end()
    return "...".join([*parts, error[position:]])


def _phrases(text: str) -> Iterator[tuple[str, ...]]:
    words = _WORD.findall(text)
    return zip(*(words[start:] for start in range(QUOTE_WORDS)), strict=False)


def _unescaped(text: str) -> str:
    """Resolve escapes at any depth, because a server may quote a request as JSON or as a repr."""
    text = _ESCAPE.sub(lambda escape: chr(int(escape[1], 16)) if escape[1] else " ", text)
    return text.encode(errors="replace").decode()


def real_status(status: int, error: str) -> int:
    """Return an error's status. One that arrives inside a successful reply has it in its text."""
    if status >= 400:
        return status
    if found := _INNER_STATUS.search(error):
        return int(found[1])
    return 400 if _INVALID.search(error) else 500


def is_rejection(status: int, error: str) -> bool:
    """Return whether the request is at fault, as far as this one reply can show."""
    blame = blame_for(status, error)
    return blame == REQUEST or (blame == UNKNOWN and real_status(status, error) in (400, 415, 422))


def is_turned_away(status: int, error: str) -> bool:
    """Return whether a model server takes no requests for now, as while a trainer has paused it."""
    return real_status(status, error) == 503 or '"overloaded_error"' in error


def may_lack_route(status: int) -> bool:
    """Return whether servers or gateways answer this way on a route that they do not offer."""
    return status in (401, 403, 404, 405, 501)


def is_tool_unavailable(status: int) -> bool:
    """Return whether a tool seems busy or down.

    Its words do not count, and neither does a 500, because the agent's arguments can cause both.
    """
    return status in (429, 502, 503, 504)


def error_in(status: int, body: bytes) -> str | None:
    """Return the error in a model's reply or stream, without generated text, or else None."""
    if status >= 400:
        return body.decode(errors="replace")
    if not _MAY_HAVE_ERROR.search(body):
        return None
    is_json = body.lstrip().startswith(b"{")
    for part in filter(_MAY_HAVE_ERROR.search, [body] if is_json else body.splitlines()):
        data = mapping(json_of(part.removeprefix(b"data:")))
        data = mapping(data.get("response")) or data
        if error := data.get("error"):
            return json.dumps({"error": error, "error_type": data.get("error_type")})
        if "error" in (data.get("type"), data.get("object")):
            return json.dumps(data)
    return None
