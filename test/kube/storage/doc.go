// Package storage runs etcd or Keelson as a child process. The tests accept either, so etcd can validate them.
//
// The environment variable STORAGE_SERVER names the program. The default is .build/bin/keelson in the repository.
package storage
