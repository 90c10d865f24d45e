"""The library that both programs share: settings, logs, causes of errors, delays, tables. It knows no registry."""
