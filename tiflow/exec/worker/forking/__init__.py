"""Decides whether a program can be forked after its imports.

A fork server checks this before its first fork. A worker checks it when an app is deployed, to warn the user early.

    safety          finds what a fork cannot inherit, and separates a fork from its siblings
    descriptors     describes open files and sockets, and replaces them in a fork
    exit_functions  keeps the exit of a fork from removing what its siblings need
    generators      finds the random generators that an app holds
    libraries       lists the libraries that are known to recover after a fork
"""
