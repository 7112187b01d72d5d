// Package device makes a disk that counts its writes, stalls and loses power. It needs root, loop devices, e2fsprogs and util-linux.
//
// The disk is a loop device with ext4. Its image lies on a scratch file system, which is on a second loop device. A stall freezes the
// scratch file system. The disk's page cache then still takes writes, but none reaches the device, as with a busy SD card.
//
//	DIR/scratch.img          mounted on DIR/scratch
//	DIR/scratch/disk.img     mounted on DIR/disk
//
// Invariants:
//
//  1. Only the scratch file system is ever frozen.
//  2. Both file systems are thawed and unmounted when the caller's process ends, even by a panic or by kill -9.
//
// The caller's own process must not use the disk during a stall: a process that waits for the disk cannot end.
// A Device is not safe for use by several goroutines.
package device
