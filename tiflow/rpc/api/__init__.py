"""The methods that masters serve to clients, with one module for each subject.

Each method is a class. Its fields make up the request, `Request[...]` declares the type of the reply, `right` says
who may call the method, and other class variables control how it is handled.

Unless a module says otherwise, its handlers are in the module or folder of the same name in `tiflow.master.api`. For
example, `schedules.PauseSchedule` is handled by `pause_schedule` in `tiflow.master.api.schedules`. The table in
`tiflow.master.api.handlers` maps each class to its handler. Three modules here are not subjects:

    request.py   the base class, and the shared types of fields
    codec.py     encodes and decodes requests and replies
    methods.py   lists all subjects and their methods, for servers

Requests and replies are msgpack over gRPC. Fields with their default value are not sent, so an older master refuses a
request only if it actually uses a field that the master does not know. The types here limit numbers and lengths, and
the leader validates jobs. In a duplex stream, a client sends a message only after the reply to the previous message.
"""
