// Package catalog lists the stores of "keelson host", and finds the store of a client's certificate.
//
// The package must not know a store's data, sockets or flags. internal/host/DESIGN.md describes the host.
//
// # Certificates
//
// Every certificate is public, so a store can register anything as its authority, the CA of its clients. These rules keep it from the
// clients of others:
//
//   - An authority is its key. Subjects and key identifiers only say which keys to try.
//   - Check refuses a key that another rule has, unless both rules have names and those differ. It also refuses an authority that has
//     signed another rule's, or that another rule's has signed.
//   - Route refuses a certificate that fits two rules, and a chain that leads to one rule through the authority of another.
//   - An intermediate authority counts against another rule only if the client's certificates or that rule confirm it.
//
// Check cannot see that two authorities are related through a third that no store has registered. A client that presents the whole chain
// between them then reaches neither store. The clients of an intermediate authority should present it, so that the last rule protects them.
//
// # A catalog that goes back
//
// The stored catalog can go back, by a failover or a copy that is put back. An old entry would admit clients that were shut out, or lead
// to the data from before a restore. Only a Catalog that was open before can notice that:
//
//   - It never returns a listing that lacks a change which it has returned, unless that store is held. The hold is stored in the entry,
//     with the lost entry. Earlier releases read a held store as suspended.
//   - It holds a store only with proof that the catalog went back, and only if the entry differs in something that matters.
//   - A host that notices late does not hold a store again for a change that another host has reported.
package catalog
