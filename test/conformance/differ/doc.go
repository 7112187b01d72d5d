// Package differ generates random scripts and plays each on real etcd and on a server under test.
// It compares every answer, and shrinks a script on which the servers differ. A script depends only on its seed.
//
// A script is a list of steps. A step is one or more commands that shrinking must keep together. Most revisions are relative
// to the newest one, so a step keeps its meaning when earlier steps are removed.
//
// Requests are sequential, so each has only one correct answer. No lease expires while a script runs.
// Transactions avoid one case that crashes etcd: deleting an open-ended range and putting a key into that range.
//
// Some scripts enable authentication and have several users. They avoid two cases from docs/differences.md:
// a watch whose user loses the permission for the watched range, and requests that are both invalid and not permitted.
package differ
