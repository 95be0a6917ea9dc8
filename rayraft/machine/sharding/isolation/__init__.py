"""Keep each call to the rows of its own keys.

Start with `calls`, which decides what a call may touch. `interception` reports its accesses to a container, and
`foreign_rows` finds changes in place. `refusals` lets a replay leave out a command that was refused halfway.
`undeclared` finds changes to the attributes that the class does not declare.
"""
