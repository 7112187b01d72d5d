// Package healthcmd has the commands that say whether a store is well, and that carry out the usual remedy.
package healthcmd
