// Package launch is the fixture that runs real servers as processes: Keelson, a released Keelson, etcd or kine. It finds the binary,
// reserves the ports, builds the command line, and waits until the server is ready. It knows nothing about a server's data.
// Package nodetest runs servers inside the test's process instead.
//
//	s := launch.Run(t, launch.Options{Flags: []string{"--max-txn-ops=8"}})
//	kv := pb.NewKVClient(s.Dial(t))
//	err := errors.Join(s.Kill(), s.Start(ctx))
//
//	members := launch.RunCluster(t, 3, launch.Options{Binary: "etcd"})
//
// [Prepare] and [PrepareCluster] return servers that do not run yet, so that a test can change their data or flags first. This starts a pair:
//
//	pair := launch.PrepareCluster(t, 2, launch.Options{NoInitialCluster: true})
//	for _, s := range pair {
//		s.Flags = []string{"--peers=" + launch.Peers(pair...), "--witness=" + dir}
//	}
//	err := launch.StartAll(ctx, pair...)
//
// These four functions end their servers with the test, and show the logs if it has failed. A program without a test uses [New] or [Start].
//
// The package guarantees:
//
//  1. A server keeps its addresses, its data directory and its log file across restarts.
//  2. Each start reads the server's Options again. A test upgrades a stopped server by changing its Binary.
//  3. A start that fails leaves no process behind, and its error shows the end of the log.
//  4. Stop and Kill fail if keelson or keelson-clock has exited with a panic, even if the server was restarted since.
//
// A start must not overlap another call on the same Server.
package launch
