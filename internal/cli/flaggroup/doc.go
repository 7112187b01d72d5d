// Package flaggroup has the flags that several commands share, so that the same word means the same everywhere.
package flaggroup
