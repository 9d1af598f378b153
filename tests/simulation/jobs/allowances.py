"""The delays that the oracle allows. They are not the job's own, so a longer wait there fails."""

BRIEF_WAIT_S = 3.0  # for a server that has never answered
FIRST_SCOUT_S = 15.0  # until a rollout tries a failing server with another request
NEXT_SCOUT_S = 120.0
RETRY_PAUSE_S = 8.0
GOING_BACK_S = 5.0  # until a rollout that an outage has spoilt goes back
