"""Renders the results of a chaos run as an HTML page and as a table for the terminal."""
