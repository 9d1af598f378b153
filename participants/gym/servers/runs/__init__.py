"""What servers that run rollouts share: POST /run, model calls, results, their saved part."""
