#!/usr/bin/python3 -I
"""Kolla's health check: `healthcheck_curl URL` exits with code 1 unless the response has a status below 400."""

import http.client
import os
import ssl
import sys
import urllib.error
import urllib.request


def check(url: str) -> None:
    # As in kolla, the certificate is not verified: it need not name the address on which the container checks itself.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))

    try:
        opener.open(url, timeout=float(os.environ.get("HEALTHCHECK_CURL_MAX_TIME", "10"))).close()
    except urllib.error.HTTPError as response:
        # Older releases of kolla request the list of versions, which has status 300.
        if response.code >= http.HTTPStatus.BAD_REQUEST:
            raise


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: healthcheck_curl URL")
    try:
        check(sys.argv[1])
    except (OSError, ValueError, http.client.HTTPException) as error:
        sys.exit(f"{sys.argv[1]}: {error}")
