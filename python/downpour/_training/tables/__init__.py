"""The rows of tables, outside of the lookups of a step."""
