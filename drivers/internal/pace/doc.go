// Package pace decides how far the appends and the reads of a driver overlap.
//
// Overlap saves the wait for an earlier round trip. But it makes batches smaller, which costs CPU time and syncs. So work overlaps only
// if most of its time goes to the network. No result depends on these decisions.
package pace
