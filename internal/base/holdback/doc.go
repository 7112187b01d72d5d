// Package holdback lets a caller delay the body of an upload after its headers were sent. That makes uploads overlap at the server.
// The delay travels in a context, so that the exported S3 client needs no method for it.
package holdback
