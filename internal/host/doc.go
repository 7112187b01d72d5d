// Package host serves many stores on one port. DESIGN.md explains how it keeps them apart, and their data safe.
//
// host.go opens and runs the host. route.go leads a connection to its store, tenant.go loads and unloads the stores, and follow.go takes
// up changes of the catalog. admin.go has what the admin service may ask of a host. The data*.go files give a store other data.
// settings.go picks the flags that the host reads itself.
package host
