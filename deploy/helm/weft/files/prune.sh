#!/bin/sh
# prune.sh PREFIX COUNT: of the folders whose paths are PREFIX and a job's number, deletes those that are older than the newest COUNT
# complete backups. The folder of a failed backup does not count, so failures never displace a good backup.
set -eu

kept=0
# shellcheck disable=SC2012 # the folders have the names of pods
ls -1td "$1"[0-9]*/ 2>/dev/null | while read -r folder; do
    if [ "$kept" -ge "$2" ]; then
        echo "deleting $folder"
        rm -r "$folder"
    elif [ -f "$folder/backup.weft" ]; then
        kept=$((kept + 1))
    fi
done
