"""Sets up a machine's systemd services. `deployments/engine/install.sh` runs this package after it has installed the
software, and documents its options. See decisions/installation.md.

The installer keeps no state of its own. It looks at the machine, plans only the missing steps, and then prints each
step and runs it. A dry run only prints the steps, and a second run continues where the first one has stopped.

In a service's directories, the installer works only as that service's user (`tiflow.security.service_users`). A data
directory that root has created stays root's until systemd starts the service, and gives the directory to its user.

    __main__   parses the options, and runs or prints the plan
    plan       decides which steps the machine needs, and refuses what cannot work
    summary    the text that tells the operator what to do next
    replacement  puts this machine in the place of a lost master
    backups    sets up the destination of the backups, and restores a lost cluster
    growth     turns a single master into several, and writes and reads the file with which the others join
    uninstall  checks whether the other masters need this one
    services   starts the master and the executor, and waits until they work
    settings   creates the settings files, and changes the few keys that growing and --task-user need
    accounts   creates the users, and keeps other services from running the code of tasks
    units      installs the systemd units
    host       the paths, users, addresses and programs of the machine
"""
