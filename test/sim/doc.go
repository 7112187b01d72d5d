// Package sim runs real servers, their clients, a bucket or a share, and an operator in one process, on simulated time. CONTRIBUTING.md
// says how to run it, and how to add a fault or a check.
//
// A seed chooses a plan: the members, the features, and a few seams, faults, tasks and disasters. The run then goes like this:
//
//	founding, era, disaster, era, disaster, era
//
// In an era the clients work, rounds of faults strike, and the operator does tasks. Between two rounds a check may bring about a fault of
// its own, or resize the cluster. Then the faults end, and the store must get well.
// Half of the runs also test the promises of keelson status, in the founding and after the last era (bluff.go).
// Those runs end with an episode in which troubles hold, and an operator follows the status without knowing their cause (advice.go).
// Half of the clusters have distance between their members. Some faults then strike while several batches are in flight (flights.go).
// Some clusters have --pki-dir, and grow by invitations (joining.go). That directory has a disk of its own, which outlasts a loss of the data.
// One plan in five has equal servers on one log, as on Postgres (equals.go). Its faults strike the database and the way to it.
// The backups and the witness are in a bucket, or in a directory on a share (place.go). A run with a share first holds the code for
// directories to its promises, without any server (checks_directories.go).
// Some disasters migrate the store (disasters_migrate.go). Others strike a second store, such as one in memory (disasters_beside.go).
// A run that stalls or raises a false alarm fails, and first audits its data (stall.go). excuses.go has all that a run lets pass.
//
// The seeds from 10,000,000,000 on move a store instead (move.go). In one era it goes from cluster to cluster by --standby-of and
// Cutover, while faults strike both sides, the links between them, and the steps of the copy and the cutover. The backup of each store
// must have the revisions that it has owned.
//
// The seeds from 20,000,000,000 on run keelson host (hosted.go). Crashes strike the steps of keelson store restore and recover,
// and of keelson migrate --replace.
//
// The seeds from 30,000,000,000 on have only a founding, and then several of the episodes of advice.go.
//
// # The fault model
//
//   - A fault destroys no synced data. Any number may overlap, on all members. Some strike at a sync, a read or a send (seams.go).
//   - A task may lose, damage or turn back the data of a minority. In a pair, the partner goes on alone first. The cluster is whole
//     before the next such task. A member with damaged or old files starts only when all others have what it had acknowledged.
//   - Within these limits an era has one linearizable history, and loses no acknowledged write.
//   - A disaster goes beyond them. The store may then go back, but not in silence. It uses no revision twice (checks_ledger.go).
//   - With --sync=relaxed any crash may lose writes. So the storms of that mode have their own clients and checks (relaxed.go).
//
// # The parts
//
//	simnet     TCP and DNS
//	simdisk    the disk, under SQLite, the Raft log and all other files of a server
//	simbucket  an S3 server, for the real client
//	simshare   a directory that all machines share
//	simdb      Postgres and its driver
//	load       the clients, and the checks of their answers
//	moments    the check of the backup
//
// The product meets them in two packages: internal/base/machine and internal/base/disk. server.Environment.Connect leads to simdb.
//
// # What it cannot show
//
//   - A seed fixes the plan, but not the order of goroutines. So two runs of a seed soon differ.
//   - Computing takes time only at the seams, and a run has one thread.
//     Races within a few instructions are left to make test-race.
//   - A pause stops a server's network, disk, reads of the log and Raft ticks. Its other timers go on.
//   - Only the code that asks machine.Machine sees a wrong clock. make test-cluster has the real clock, and SIGSTOP.
//   - Some disasters need their steps in one order, and so meet no other fault. The list of uncombined pairs names them.
//   - No watch, keep-alive or lock lasts through a disaster. Single writes stand for the clients then.
//   - The rollback of SQLite's journal is never torn. Reads fail only in the Raft log and in an open database, and never for one sector alone.
//   - A deadlock on a lock of package sync stops the time for all servers. That fails the run, but no audit can follow.
//   - The share has no caches as NFS has them, and never loses its power alone. An unmount leaves no empty mount point.
//   - Of keelson init and keelson join only the part in package pki runs. The clients of an era use no TLS.
//   - A move is between Keelsons of one version, without TLS, and with its backups in the bucket.
//     The operator calls the RPC, and not keelson cutover.
//   - No SQL runs, so the driver for Postgres is left to its own tests and to make test-shared. Nothing is restored into a shared log,
//     and its operator calls loss.Accept, and not keelson datastore accept.
//   - The operator of advice.go runs only keelson's own commands, and has no systemd. If its machine's server has no client port, it
//     composes the picture itself, without what the next start would find.
//   - A host has its stores in a directory, and a true clock. Nobody uses its socket.
//   - A failover within an era does not change Log.Home, so no start raises the revision there.
//   - The member that returns to empty founders has published its URLs, and has stopped cleanly. Otherwise the founders may not notice it,
//     or may replace its last entries.
//   - A migration has no fault of its own disk. One from a live source calls package migrate, and not keelson migrate.
//   - keelson kine is not simulated. It listens on the real network, and the syncs of kine's file bypass the simulated disk, so each
//     power cut would lose them. test/crash/askine checks its takeover, restore and reset instead.
package sim
