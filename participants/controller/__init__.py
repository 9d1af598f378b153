"""The trainer's rollout bookkeeping: prompts drawn, results pending, runs to continue."""
