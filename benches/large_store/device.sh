# shellcheck shell=bash
# Prints the bytes written to the block device of the current directory, after flushing pending writes. The count includes
# filesystem metadata, the journal and all other writers. Assign the result to a variable, so that a failure ends the script.
device_written_bytes() {
  local statistics fields
  statistics=/sys/dev/block/$(stat --format %Hd:%Ld .)/stat
  [[ -r $statistics ]] || die "cannot count disk writes: found no block device for $PWD; use a dedicated ext4 or XFS volume"
  sync --file-system . || die "cannot flush the filesystem of $PWD"
  read -ra fields <"$statistics" || die "cannot read $statistics"
  # The kernel counts 512-byte sectors on every device.
  echo $((fields[6] * 512))
}
