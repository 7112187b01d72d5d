// Package kit is the folder of the helpers that tests share. It has one helper for each job, so look here before you write one.
//
//	assert       checks of errors and values
//	await        waits for a condition
//	testlog      collects a server's log
//	operator     carries out the plan of a condition
//
//	simtime      simulated time
//	bubble       simulated time, and a network in memory
//	clock        a wall clock that a test can set in another process
//	delay        an exact sleep
//
//	nodetest     servers inside the test's process
//	launch       servers as processes: Keelson, its releases, etcd and kine
//	child        any other process
//	pg           Postgres and its poolers, and a proxy that knows their protocol
//	s3           an S3 server
//	collector    a receiver of traces
//	fakesystemd  a machine with Keelson's package
//	etcdtest     a client of etcd
//
//	ports        addresses that are reserved in advance
//	relay        a TCP relay that delays, holds and cuts connections
//	shortdir     a directory for Unix sockets
//	standin      a file system that behaves like another one
//	livecopy     a copy of a running server's directory
//
//	testcert     CAs, certificates and revocation lists
//	agetest      a key for encrypted backups
//	kinetest     databases with kine's table
//	statedb      what the tools of kine's hosts do to its SQLite file
//	etcd34       data directories of etcd 3.4
//
// Each test binary links the helpers that it imports. So a small helper must not import a large one.
package kit
