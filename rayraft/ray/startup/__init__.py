"""The phases of `rayraft.start`: validate the options, plan, then launch a group or attach to a running one."""
