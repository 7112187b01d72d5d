// Package s3 lets an embedded server keep its backups in a bucket. Import it for this effect alone:
//
//	import _ "github.com/keelson-io/keelson/embed/s3"
//
// The --backup-s3-… flags then work in package embed and in the packages under embed/kine. The credentials come from
// --backup-s3-credentials-file, or from the AWS_ variables of the process.
//
// The package exists because an S3 client adds 3.5 MB to a program.
package s3

import _ "github.com/keelson-io/keelson/internal/destination/s3" // registers the scheme
