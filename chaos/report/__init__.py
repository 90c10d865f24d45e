"""Renders the results of a chaos run as an HTML page and as text for the terminal.

figures       counts and latencies of requests, and the pauses that each fault caused
logs          reads the logs of the processes, with the times of the history's clock
timeline      the faults and leaders of a run on one time axis
explanations  each violation with its operations, the events around them, and log lines
charts        the SVG charts
page          the HTML page
violations    the part of the page that explains violations, and the pages of log excerpts
markup        tables and the frame of an HTML page
terminal      the table of guarantees, and the first violation
"""
