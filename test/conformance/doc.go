// Package conformance compares servers that implement etcd's API with real etcd.
package conformance
