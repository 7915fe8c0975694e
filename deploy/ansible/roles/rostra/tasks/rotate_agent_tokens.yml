---
- name: Rotate the agent tokens in batches
  ansible.builtin.include_tasks: rotate_agent_token.yml
  loop: ["{{ rostra_batch_start }}"]
  loop_control:
    loop_var: rostra_batch
