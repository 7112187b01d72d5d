// Package diagnose turns the error of something that a server depends on into the plan that ends it. [Database] is for Postgres, and [Place]
// is for the directory or bucket of a backup or a witness.
//
// A plan names a cause only if the error shows it. It has several ways only where the operator knows more than the server.
//
// The package knows no flags and no store, and keeps no state.
package diagnose
