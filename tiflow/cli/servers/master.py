"""`tiflow master`: runs a master."""

import click

from tiflow.base.startup import import_without, importing
from tiflow.cli.common.command import command, only_on_linux


@command(local=True)
@click.option("--config", metavar="FILE", help="Settings file; see conf/master.toml for all settings.")
@click.option("--addr", metavar="HOST:PORT", help="Address to listen on (gRPC). Default: 127.0.0.1:10240.")
@click.option("--advertise-addr", metavar="HOST:PORT", help="Address that others connect to. Default: --addr.")
@click.option(
    "--peers",
    metavar="[NAME=]HOST:PORT,...",
    multiple=True,
    help="Advertise addresses of all masters, including this one. Default: a single master.",
)
@click.option(
    "--finalize-after",
    metavar="DURATION",
    help='Time after which an upgrade of all masters is final, or "never". Default: 24h.',
)
@click.option(
    "--raft-port",
    type=int,
    metavar="PORT",
    help="Port for log replication between masters. Default: any free port.",
)
@click.option("--name", help="Unique name. Default: the advertise address.")
@click.option("--data-dir", metavar="DIR", help="Directory for the log and snapshots. Default: ./data/master.")
@click.option("--http-addr", metavar="HOST:PORT", help="Address for REST and metrics. Default: 127.0.0.1:10250.")
@click.option(
    "--metadata-url",
    metavar="URL",
    envvar="TIFLOW_METADATA_URL",
    help="Metadata database URL. Default: $TIFLOW_METADATA_URL, which keeps the password out of `ps`.",
)
@click.option("--log-level", metavar="LEVEL", help="Log level: debug, info, warning or error.")
@click.option("--log-file", metavar="FILE", help="Log file, rotated by size. Default: stderr.")
@click.option("--ca-path", metavar="FILE", help="CA certificate of the cluster (PEM); enables TLS.")
@click.option(
    "--ca-key-path",
    metavar="FILE",
    help="Private key of the CA, used to sign certificates for this master and executors.",
)
@click.option("--cert-path", metavar="FILE", help="Certificate of this process (PEM).")
@click.option("--key-path", metavar="FILE", help="Private key of the certificate (PEM).")
@click.option(
    "--tokens",
    metavar="NAME:ROLE:FILE",
    multiple=True,
    help="Accept a token from `tiflow token create --offline`; may be repeated. ROLE=a,b limits its projects.",
)
@click.option(
    "--open-join/--no-open-join",
    default=None,
    help="For demos: let peers and executors join without a token during the first hour.",
)
@click.option("--insecure", is_flag=True, default=None, help="Disable TLS, and allow every caller to do anything.")
@click.option(
    "--restore-from-metadata",
    is_flag=True,
    help="Restore jobs from the metadata database, after the disks of all masters were lost. Stop all executors "
    "first, or their tasks may run twice at once.",
)
def master(config: str | None, *, restore_from_metadata: bool, **overrides: object) -> int:
    """Run a master until SIGTERM or Ctrl-C.

    \b
    Example, a single master:
      tiflow master
    One of three masters (repeat on ip1 and ip2 with their own --advertise-addr):
      tiflow master --config conf/master.toml --addr 0.0.0.0:10240 --advertise-addr ip0:10240 \\
          --peers ip0:10240,ip1:10240,ip2:10240 --ca-path ca.pem --ca-key-path ca-key.pem
    """
    only_on_linux()
    from tiflow.config.master import load_master

    settings = load_master(config, **overrides)
    from tiflow.daemon import log  # noqa: F401  must be imported first
    from tiflow.daemon.eventloop import prepare_grpc

    prepare_grpc()
    with importing():
        import_without("pysyncobj", "cryptography")  # it takes 4 MiB, for an encryption that is not used here
        from tiflow.master.main import run

    return run(settings, restore=restore_from_metadata)
