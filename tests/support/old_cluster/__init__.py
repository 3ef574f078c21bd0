"""Gives a cluster the data of a busy week, which is much faster than running the work.

    amounts = Amounts().scaled(0.01)
    with Cluster(masters=3, executors=1, master_config=master_config(amounts)) as cluster:
        grow_old(cluster, amounts)
        start(cluster)

The cluster runs one real job of each kind, and then stops. Everything that these originals have left on the disks is
copied with other ids, arguments, versions and times. So the generated data has the form of the current release.

    app/            the deployed app
    originals.py    deploys the app, runs the originals, and reads what they have left
    copies.py       decides which copies there are, and turns the data of an original into the data of a copy
    masters.py      writes the replicated state and the archive
    executor.py     writes the large results, the logs and the records of attempts
    index.py        changes the index of the executor
    generate.py     runs these steps; import it to use this package
"""
