// Package storage runs etcd or Keelson as a child process. The tests work with both, so a run on etcd validates the tests themselves.
//
// The environment variable STORAGE_SERVER names the program. The default is .build/bin/keelson in the repository.
package storage
