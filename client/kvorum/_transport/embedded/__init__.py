"""The backend of an embedded store that this process owns."""
