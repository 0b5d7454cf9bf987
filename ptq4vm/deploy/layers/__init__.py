"""The first stage of an export: layers that replace those of a network before it is traced."""
