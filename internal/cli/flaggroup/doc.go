// Package flaggroup has the flags that several commands share, so that the same word means the same everywhere. The flags that name
// a server or its settings are in package resolve.
package flaggroup
