// Package wake notifies any number of goroutines of a change. It does not know what has changed.
package wake
