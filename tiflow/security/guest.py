"""The certificate of clients that have none. It proves nothing: its key is public on purpose.

A gRPC server in Python either demands a certificate from all clients or looks at none. So that one port can serve
certificates and tokens, clients with a token present this one. Servers accept it in the handshake, and take an
identity only from a certificate that their CA has signed (`Tls.identify`). It must never change.
"""

import base64

#: self-signed, and without the key usage for signing certificates: BoringSSL ignores CA:FALSE in a trusted one
CERTIFICATE = b"""\
-----BEGIN CERTIFICATE-----
MIIBPzCB5aADAgECAgEBMAoGCCqGSM49BAMCMBcxFTATBgNVBAMMDHRpZmxvdyBn
dWVzdDAgFw03MTAxMDEwMDAwMDBaGA85OTk5MTIzMTAwMDAwMFowFzEVMBMGA1UE
AwwMdGlmbG93IGd1ZXN0MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEfPJ7GI0D
T36KUjgDBLUaw8CJaeJ38hs1pgtI/EdmmXgHd1UQ247QQCk9msafdDDbun2t5jzp
gimeBLedInhz0aMgMB4wDAYDVR0TAQH/BAIwADAOBgNVHQ8BAf8EBAMCB4AwCgYI
KoZIzj0EAwIDSQAwRgIhAPxvxKQjfKOHPTjJtMkJu6TbR+4jq6OvZABtxUdLSI6G
AiEAr45gjeU0WQU1oCd36pwTyXyGEfReZmyd3aOUHD78zqA=
-----END CERTIFICATE-----
"""


def key() -> bytes:
    """Return its key as PEM: the number 2 on the curve P-256. tiflow-client has no `cryptography` to encode it."""
    pkcs8 = bytes.fromhex("3041020100301306072a8648ce3d020106082a8648ce3d030107042730250201010420") + (2).to_bytes(32)
    return b"-----BEGIN PRIVATE KEY-----\n%b-----END PRIVATE KEY-----\n" % base64.encodebytes(pkcs8)
