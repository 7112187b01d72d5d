// Package simbucket is an S3 server in memory, with faults. The real client of package backup talks to it, also inside a bubble.
//
// Serve New("backups") with an http.Server, for example on port 9000 of the host "s3". These settings then reach it:
//
//	a server   --backup-to=s3://backups/prefix
//	a command  --from=s3://backups/prefix
//	both       --backup-s3-endpoint=http://s3:9000 --backup-s3-credentials-file=FILE
//
// FILE holds [Credentials]. With that flag the client asks no other source for credentials, and needs no environment. Add
// --backup-s3-region=us-east-1 to save the requests for the bucket's location. The client dials through config.Options.Machine in a
// server, and through command.Program.Machine in a command. The program must import internal/destination/s3, as cmd/cli does.
//
// # Invariants
//
//   - A request takes effect at one instant, or never. An upload whose body is cut has no effect.
//   - Each page of a listing shows the objects of one instant. Pages are short, so that small backups need several.
//   - The bucket checks no signature, checksum or date. Its own clock is right.
//   - A PUT with "If-None-Match: *" is refused if the name is taken when the request takes effect, even if that instant is late.
//
// A Bucket is safe for concurrent use. It holds no lock while it waits.
package simbucket

// Credentials is the text of a file for --backup-s3-credentials-file.
const Credentials = "[default]\naws_access_key_id = simulated\naws_secret_access_key = simulated\n"
