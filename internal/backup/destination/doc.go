// Package destination names the place where backups or a witness are kept: a directory, or a folder in a bucket.
// A [Destination] is parsed, printed, inherited and opened here and nowhere else. The package must not know what is stored there.
//
// The options name a destination by --backup-to or --witness, and the flags of S3. server/config/backup.go converts them.
// All other code takes the value.
//
// A kind of bucket is a [Scheme], which registers itself. Package destination/s3 is the example, and CONTRIBUTING.md has the steps.
//
// # Invariants
//
//  1. A Destination has no secret in its name. A parser refuses a URL with a login, and its errors never quote a URL.
//  2. A URL is not escaped, cleaned or folded to lower case. Only the slashes around the prefix mean nothing. So a printed
//     destination names the folder that its client opens.
//  3. The settings of S3, and with them its credentials file, stay with s3://. A directory or another scheme never gets them.
//  4. Only the package that registers a scheme refers to its client. So a program that does not import that package links no client.
//
// # Concurrency
//
// A Destination never changes. Register is called only while the program is initialized.
package destination
