"""Tells from the settings whether a bucket is reached through the machine's cloud role, which tasks can use too."""

from collections.abc import Mapping
from os.path import isfile

#: For each cloud, its URL schemes, and the variables that give a process its own identity. Errors name the first.
_CLOUDS = {
    "s3 s3a": "AWS_ACCESS_KEY_ID FSSPEC_S3_KEY AWS_SHARED_CREDENTIALS_FILE AWS_WEB_IDENTITY_TOKEN_FILE "
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "gs gcs": "GOOGLE_APPLICATION_CREDENTIALS FSSPEC_GS_TOKEN FSSPEC_GCS_TOKEN",
    "az abfs abfss": "AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_CONNECTION_STRING AZURE_STORAGE_SAS_TOKEN "
    "AZURE_STORAGE_CLIENT_SECRET AZURE_CLIENT_SECRET AZURE_FEDERATED_TOKEN_FILE",
}
_NO_KEY = ("", "cloud", "google_default")  #: with these words, gcsfs asks the machine


def missing_key(url: str, variables: Mapping[str, str]) -> str:
    """Return the variable that would give the master its own key for `url`; "" if it has a key or needs none."""
    scheme, separator, _ = url.rpartition("::")[2].partition("://")
    names = next((names.split() for schemes, names in _CLOUDS.items() if scheme in schemes.split()), [])
    if not (separator and names) or any(variables.get(name, "") not in _NO_KEY for name in names):
        return ""
    has_file = scheme.startswith("s3") and "HOME" in variables and isfile(f"{variables['HOME']}/.aws/credentials")
    return "" if has_file else names[0]
