// Package report collects the benchmark's results and compares them with the floors, the project's performance targets.
// It writes Markdown tables and JSON, and reads the machine's description from /proc. It runs no loads.
package report
