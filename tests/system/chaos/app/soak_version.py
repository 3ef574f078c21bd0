"""Each deploy replaces this file in its copy of the app."""

VERSION = 0
