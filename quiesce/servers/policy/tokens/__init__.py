"""Token mode: render a request to tokens, generate from tokens, and write the reply once."""
