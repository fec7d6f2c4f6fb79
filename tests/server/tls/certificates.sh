#!/bin/sh
# Makes the certificates of listed.rs in the working directory. They last 30 days.
set -eu

request() {
    name=$1
    shift
    openssl req -newkey rsa:2048 -nodes -keyout "$name.key" -subj "/CN=$name" -out "$name.crt" "$@"
}

request plain -x509
request named -x509 -addext subjectAltName=DNS:elsewhere
# Since 3.2, OpenSSL makes version 1 only when it is asked to.
kind=-x509
if openssl req -help 2>&1 | grep -q x509v1; then kind=-x509v1; fi
request old "$kind" -config /dev/null -CA plain.crt -CAkey plain.key
cat plain.crt named.crt old.crt >all.crt
