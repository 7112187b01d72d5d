// Package script plays scripts of etcd requests against a server and records the answers as text.
// The answers of two servers can then be compared line by line.
//
// A script is a sequence of commands. Each command is followed by a line of four dashes, the answer, and a blank line.
// Lines that begin with # before or between commands are comments.
//
//	put a 1 lease=7 prev_kv
//	----
//	error NotFound: etcdserver: requested lease not found
//
//	txn
//	  if mod a = 0
//	  then put a 1
//	  then range a "\x00"
//	  else txn
//	    then del a
//	----
//	rev=2 succeeded
//	  put: rev=2
//	  range: rev=2 count=1
//	    a=1 create=2 mod=2 version=1
//
// The answers in testdata come from real etcd and are never written by hand:
// the conformance tests rewrite them with -rewrite, and a reviewer reads the diff.
//
// # Words
//
// Words are separated by blanks. Bytes are written bare (abc), as a Go string
// ("\x00"), or repeated (x*1000). Revisions are absolute, or relative to the
// newest revision the script has seen: @, @-2, @+1. The words "min" and "max" are the
// limits of int64. Lease ids are numbers, or $name after "grant 60 as=name".
//
// # Commands
//
//	range KEY [END] [limit= rev= order= target= serializable keys_only count_only
//	                 min_mod= max_mod= min_create= max_create=]
//	rangestream           like range; merges the chunks of the response, and checks that they follow the API's rules
//	put KEY VALUE [lease= prev_kv ignore_value ignore_lease]
//	del KEY [END] [prev_kv]
//	txn, with indented lines:
//	    if TARGET KEY OP OPERAND [end= union=]   TARGET is version, create, mod, value, lease or a number.
//	                                             OP is =, !=, <, > or a number. union=FIELD sends OPERAND in
//	                                             the field of another target; union=none omits OPERAND.
//	    then COMMAND, else COMMAND               COMMAND is range, put, del, txn or empty.
//	compact REVISION [physical]
//	grant TTL [id= as=]; revoke ID; keepalive ID; ttl ID [keys]; leases
//	watch NAME KEY [END] [start= id= stream= prev_kv fragment progress_notify filters=0,1]
//	cancel NAME; cancelid ID [stream=]; closestream STREAM
//	events                waits for the expected events, and prints the new ones of every watch
//	progress [STREAM]     repeats a progress request until the answer has the newest revision;
//	                      does not wait if etcd would not answer
//	notified NAME         waits for a progress notification of this watch
//	fragments NAME        prints whether the watch's responses came in fragments, and whether one was over the size limit
//	await REVISION        waits until the store is at this revision, for example after a lease expires
//	hashkv [REVISION] [taken]   prints the hash. If REVISION was passed to "compact" earlier, no request is sent, because etcd may
//	                            answer with the hash that it computed during that compaction. The flag "taken" sends
//	                            the request anyway; use it only after a physical compaction or a restart
//	snapshot              downloads a snapshot, and prints whether it has data
//	history               prints the keys and the hash at every revision since the last compaction, and the leases
//	call SERVICE.METHOD [field=value ...]        any unary method, nested fields as a.b=
//	login USER [PASSWORD] logs in, and keeps the token for the commands of this user
//	as USER COMMAND       plays a command with the user's token, or without a token if the user has not logged in
//	restart; kill         stops the server (restart) or kills it (kill), and starts it on the same data
//
// The player has its own watch of all keys, which runs as the user "auditor". So a script that enables authentication
// must create that user with the role root, and log it in before the next write.
//
// If the server needs flags, the script's first command is "server FLAG=VALUE ...".
//
// # What is compared
//
// All fields of all answers are compared, with these exceptions:
//
//   - Cluster and member IDs, Raft's term and indexes, file sizes and tokens are printed as "set" or "self".
//   - A header's IDs are printed only when they are wrong.
//   - A remaining TTL within 10 seconds of the granted TTL is printed as "~granted".
//   - Watch events are printed one by one, because servers may group them differently. The player checks their order,
//     uniqueness, atomicity per revision, header revisions and progress guarantees. It prints a BREACH line for each violation.
//
// A Player belongs to one goroutine. It starts one goroutine per watch stream,
// which ends with the stream.
package script
