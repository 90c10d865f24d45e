"""Backups and restores of servers, without Nova."""
