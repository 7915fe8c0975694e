"""The functions whose work in one step grows with the data. An entry also covers the functions that it calls."""

#: The growth ends at a limit that lies above the test's sizes.
LIMITED = {}

#: The growth has no limit. These are known defects.
UNSLICED = {}
