"""The certificate that clients present if they do not have one. It proves nothing: its key is deliberately public.

A gRPC server in Python either requires a certificate from every client or ignores all certificates. To let one port
accept both certificates and tokens, clients with a token present this certificate. Servers accept it in the
handshake, but take an identity only from a certificate that their CA signed (`Tls.identify`). It must never change.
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
    """Return the guest key as PEM: the number 2 on curve P-256. tiflow-client lacks `cryptography` to encode it."""
    pkcs8 = bytes.fromhex("3041020100301306072a8648ce3d020106082a8648ce3d030107042730250201010420") + (2).to_bytes(32)
    return b"-----BEGIN PRIVATE KEY-----\n%b-----END PRIVATE KEY-----\n" % base64.encodebytes(pkcs8)
