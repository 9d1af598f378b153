- name: saved_tool_agent
  _target_: rollouts.Loop
