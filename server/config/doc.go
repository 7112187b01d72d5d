// Package config parses and validates etcd's command line.
//
// Parse fills an Options from the arguments, the environment or a configuration file, with etcd's precedence. With a
// configuration file, arguments and environment are ignored. Setting both a flag and its environment variable is an error.
// EnsureDefaults derives the unset options. Validate rejects invalid options, with etcd's message if there is one.
// VerifyBootstrap is a separate step, because etcd checks the initial cluster only while a member has no data.
//
// A configuration file may name an option as its flag does (nested.go). A setting that protects data is never ignored (guards.go).
//
// An unknown flag is an error. Every flag of etcd 3.7 is defined. There are four kinds of flags:
//
//   - Flags with an effect are fields of Options.
//   - Flags that matter only with several members (Raft, peers) are fields too. A single server accepts them silently.
//   - Flags without an effect (inert.go) cause one warning that says why. Some very old flags are accepted silently, as in etcd.
//   - Names from older releases of etcd (aliases.go) are mapped to their successors, with a warning that names the successor.
//
// The package must not know what a server does with the options. It reads no file but the configuration file. VerifyBootstrap
// may query DNS, and EnsureDefaults may look up this host's address. The package never logs or exits:
// it returns Warnings instead. It has no goroutines and no locks.
package config
