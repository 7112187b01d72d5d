// Package process reports how much memory, processor time and disk a process uses, and formats the end of its log.
// Package test/kit/child starts and stops processes.
package process
