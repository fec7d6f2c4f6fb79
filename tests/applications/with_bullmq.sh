#!/bin/sh
# BullMQ with its default names of keys, and workers behind each port: `with_bullmq.sh FOLDER PORT PORT`. FOLDER has BullMQ and the programs
# of tests/libraries/clients/node, which send the jobs and check each one's state and result.
set -eu
export TAGGED=no

node "$1/bullmq_drive.js" send "$2" .
node "$1/bullmq_worker.js" "$2" . >worker-0.log 2>&1 &
one=$!
node "$1/bullmq_worker.js" "$3" . >worker-1.log 2>&1 &
other=$!
checked=$(node "$1/bullmq_drive.js" check "$3" .)
kill "$one" "$other"
wait "$one"
wait "$other"

# The check allows one more run of a job that has stalled, and the workers outlive errors. Here no proxy dies, so neither may happen.
echo "$checked"
[ "$checked" = 'stalled: 0' ]
# A worker prints one line when it has started.
if grep --invert-match --line-regexp working worker-0.log worker-1.log; then exit 1; fi
