// Package stats provides a cheap latency histogram, medians and ratios. It knows nothing of loads or servers.
package stats
