# NPM_NAME is what the Makefile installs from npm into .venv-NAME.
NPM_docs := @mermaid-js/tiny@12.4.0
NPM_programs := @mariozechner/pi-coding-agent@0.73.1
NPM_stores := azurite@3.38.0
# Added to .venv-programs by HARNESSES=all.
NPM_HARNESSES := @openai/codex@0.177.3 @anthropic-ai/claude-code@2.1.358 opencode-ai@1.19.5
