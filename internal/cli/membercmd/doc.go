// Package membercmd has the commands for the members of a cluster.
package membercmd
