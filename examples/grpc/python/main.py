from cache_aside import cached
from compare_and_set import update
from connect import connect
from fenced_lock import locked, set_fenced
from watch import watch

cache = connect()
print("price:", cached(cache, "shop:price", lambda: "42"))
print("cart:", update(cache, "shop:cart", lambda cart: cart + "apple;"))

changes = watch(cache, "shop:report")
next(changes)  # The watch has started, so it reports every later write.

with locked(cache, "shop:lock") as fence:
    print("written with the lock:", set_fenced(cache, fence, "shop:report", "ready"))
print("written after the lock:", set_fenced(cache, fence, "shop:report", "late"))

event = next(event for response in changes for event in response.events)
print("changed:", event.key, event.value or event.value_bytes.decode())
