"""The certificate of clients that have none. It proves nothing: its key is public on purpose.

A gRPC server in Python either demands a certificate from all clients or looks at none. So that one port can serve
certificates and tokens, clients with a token present this one. Servers accept it in the handshake, and take an
identity only from a certificate that their CA has signed (`Tls.identify`). It must never change.
"""

from functools import cache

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


@cache
def key() -> bytes:
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return ec.derive_private_key(2, ec.SECP256R1()).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
