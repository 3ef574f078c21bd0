"""Reads what earlier releases have stored, and converts it to today's types."""
