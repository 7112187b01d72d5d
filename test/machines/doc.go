// Package machines sets up clusters as a user does: from the .deb, under systemd, with keelson init and keelson join. A kube-apiserver
// uses them meanwhile. The tests have the build tag "machines", and make test-machines runs them. They need root, and Debian or Ubuntu.
//
// A machine is systemd as process 1, in namespaces of its own, on an overlay of the root. testdata/boot starts it. The machines of
// a test are joined by a bridge, and all have one directory as their share. The tests follow these rules:
//
//  1. The host does not change. testdata/lab gives the tests their own network, processes and mounts, and removes their cgroup.
//  2. The tests type commands into a shell, and take tokens and flags from what those print.
//  3. Each write that kube-apiserver acknowledges must be on every member. No write may fail while all members run.
//
// MACHINES="-deb FILE" tests a package that is already built. MACHINES="-transcripts DIR" saves the commands and their output.
//
// All machines share one kernel and one clock. The share is a local directory, and no cgroup limits the memory.
package machines
