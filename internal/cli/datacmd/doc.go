// Package datacmd has the commands that examine, mend, convert and copy the data of a whole store.
package datacmd
