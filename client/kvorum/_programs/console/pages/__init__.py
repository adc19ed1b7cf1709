"""The pages of the console. Each module has a list `routes`, which app.py collects."""
