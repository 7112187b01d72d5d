// Package store assembles one etcd from a log: its index, watch hub, lessor, compactor and gRPC services.
//
// A store is given its log, and must not know sockets or a particular driver. It uses no global state, so one
// process may run many. Read store.go first: it opens the parts. run.go runs and stops them. group.go describes the other servers
// of the store.
//
// # Features
//
// A store imports no feature beyond etcd's, such as a backup or a standby. A feature brings an [Attachment] from its own package, and the
// process passes it in (server/features.go).
//
// # The order of starting and stopping
//
// The [Guard] holds writes back until the store knows that it will not use a revision twice, as it could after a restore.
//
// TestOrderOfAttachments holds the store to these steps. Within a step the attachments come in the order of Options.Attachments.
//
//  1. [Load] reads the log, and calls Attachment.Open. [Store.Start] starts the group. So no attachment observes an update before it is
//     open, and the Guard knows all that it must ask before it lets a write pass.
//  2. [Store.Run] starts the log and the commit loop, and has the group find the IDs. The Guard starts now if the store was unloaded
//     while idle, because the leases that have expired meanwhile must be revoked.
//  3. The hub, the lessor, the compactor and the tasks of [WithEngine] start.
//  4. The group launches. If it gives the start up, no other task starts, and no Offer is called.
//  5. The Guard starts, unless it runs. The store calls Attachment.Begin. Then the tasks of [AfterLaunch] and [PastLastWrite] start.
//  6. The store calls Attachment.Offer, Front.Offer and then Front.Attach. The front's tasks and those of [WithFront] start.
//
// A stop begins when the context of Run ends, or a task fails. Each step waits for the one before.
//
//  7. The front and the tasks of steps 3 and 6 end, and so do those of AfterLaunch.
//  8. The store makes its last writes: it records the leases, and syncs the relaxed writes.
//  9. The tasks of PastLastWrite end.
//  10. The Guard, the group's tasks, the commit loop and the log end, and Run returns.
//  11. [Store.Close] calls Attachment.Close, in the reverse order.
package store
