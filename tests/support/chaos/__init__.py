"""Three real nodes on this machine, programs that use them, and one fault after the other."""
