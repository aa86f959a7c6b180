"""Describes a model, its data and its optimizer, and compares them with the job's; see `kvstore.group.description`."""
