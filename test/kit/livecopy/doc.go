// Package livecopy copies a directory that a running server may still change.
//
// Even an idle server renames and removes files. os.CopyFS then fails, or mixes files of different moments.
package livecopy
