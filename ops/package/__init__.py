"""`make package`: what operators install, built into dist/.

release    the wheel of a source tree, and environments with it and its locked dependencies
manuals    man pages and shell completion from the command-line parsers
deb        the Debian package; debian/ has its control file and scripts
image      the container image, which contains the Debian package
"""
