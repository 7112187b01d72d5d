package wait

// This part of the package notifies any number of goroutines of a change. It does not know what has changed.
