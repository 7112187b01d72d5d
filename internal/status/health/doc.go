// Package health draws conditions from a server's overview, and joins the lists of several servers into one.
//
// A server calls Judge on its own overview. A client calls it for etcd, which has no conditions. The package does no I/O.
package health
