// Package differ generates random scripts and plays each on real etcd and on a server under test.
// It compares every answer, and shrinks a script on which the servers differ. A script depends only on its seed.
//
// A script is a list of steps. A step is one or more commands that shrinking must keep together. Most revisions are relative
// to the newest one, so a step keeps its meaning when earlier steps are removed.
//
// Requests are sequential, so each has only one correct answer. No lease expires while a script runs.
// Transactions avoid one case that crashes etcd: deleting an open-ended range and putting a key into that range.
//
// Some scripts enable authentication and have several users. They avoid two known differences from etcd (see docs/advanced/clients.md#differences-from-etcd).
// In the first, a user loses the permission for a range while watching it. In the second, a request is both invalid and not permitted.
package differ
