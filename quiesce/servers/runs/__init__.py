"""The code that agent and program servers share: POST /run, model calls, results and saving."""
