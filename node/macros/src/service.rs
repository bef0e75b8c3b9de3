//! Replaces `#[tonic::async_trait]` on the implementation of a gRPC service.
//!
//! The methods of an `async_trait` have lifetime bounds, and rustc does not cache what it proves under such bounds. It
//! therefore walks all of a server's types several times in each method, to prove that the future is `Send`
//! (<https://github.com/rust-lang/rust/issues/87012>). For the control node that takes longer than all other type checking.

use proc_macro2::TokenStream as Tokens;
use quote::{format_ident, quote};
use syn::{Error, FnArg, ImplItem, ImplItemFn, ItemImpl, ReturnType};

pub(crate) fn expand(mut service: ItemImpl) -> syn::Result<Tokens> {
    let Some((name, _)) = &service.trait_ else {
        return Err(Error::new_spanned(&service.self_ty, "expected `impl Service for Type`"));
    };
    let server = &service.self_ty;
    let mut declarations = Vec::new();
    let mut bodies = Vec::new();
    for item in &mut service.items {
        let ImplItem::Fn(ImplItemFn { attrs, sig, block, .. }) = item else { continue };
        let inputs: Vec<_> = sig.inputs.iter().collect();
        let malformed = || Error::new_spanned(&*sig, "expected `async fn name(&self, request: ...) -> ...`");
        let [FnArg::Receiver(receiver), FnArg::Typed(request)] = inputs.as_slice() else {
            return Err(malformed());
        };
        let ReturnType::Type(_, output) = &sig.output else { return Err(malformed()) };
        if sig.asyncness.is_none() {
            return Err(malformed());
        }
        let method = &sig.ident;
        let body = format_ident!("handle_{}", sig.ident);
        let input = &request.ty;
        let future = |lifetime| quote!(::std::pin::Pin<::std::boxed::Box<dyn Future<Output = #output> + Send + #lifetime>>);
        let borrowed = future(quote!('_));
        let bounded = future(quote!('future));
        let pattern = &request.pat;
        let statements = &block.stmts;
        declarations.push(quote!(fn #body(&self, request: #input) -> #borrowed;));
        bodies.push(quote! {
            #(#attrs)*
            fn #body(#receiver, request: #input) -> #borrowed {
                ::std::boxed::Box::pin(async move {
                    // The request is dropped with the future, and `return` and `?` know their type.
                    let request = request;
                    let #pattern = request;
                    if let Some(output) = None::<#output> {
                        return output;
                    }
                    #(#statements)*
                })
            }
        });
        *item = ImplItem::Verbatim(quote! {
            fn #method<'server, 'future>(&'server self, request: #input) -> #bounded
            where
                'server: 'future,
                Self: 'future,
            {
                Handlers::#body(self, request)
            }
        });
    }
    // As a subtrait, `Handlers` can use the service's associated types.
    Ok(quote! {
        const _: () = {
            trait Handlers: #name { #(#declarations)* }
            impl Handlers for #server { #(#bodies)* }
            #service
        };
    })
}
