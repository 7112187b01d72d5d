// Package admin serves keelson.v1.Stores, which manages the stores of "keelson host", and has the metrics of those stores.
//
// The package must not know sockets, flags or how data are kept. It checks no rights: the host serves it only to administrators.
// All methods are safe for concurrent use, also on several hosts. Any of them may be interrupted at any point, because of these rules:
//
//   - A location is listed in its store's entry before data are made there, and until they are dropped. So no data are forgotten.
//   - A location becomes a store's Location only when it is complete. So no store lacks its data.
//   - Before data are dropped, the catalog marks their location as due, and all hosts take that up. A due location is never used again.
//   - A purged store's entry stays while a location may still be filled. Such a tombstone has no clients, and counts as no store.
//   - A hold ends only by Accept, by new data, or by a purge. The revision is raised before the catalog says so.
//   - Nothing of a store expires while the catalog has lost changes of it. A lost change may have made those data the store's again.
//
// The callback of Catalog.Update may be called again and find its own change. Each one here then changes nothing more.
package admin
